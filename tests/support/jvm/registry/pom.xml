<?xml version="1.0" encoding="UTF-8"?>
<!-- Confluent's schema registry client is not in Maven Central, but this jar of Apache Flink contains it under another
     package name. It has its own classpath, because its other libraries, such as zstd-jni, would conflict with Kafka's. -->
<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>odradek</groupId>
  <artifactId>registry-client</artifactId>
  <version>1</version>
  <packaging>pom</packaging>

  <dependencies>
    <dependency>
      <groupId>org.apache.flink</groupId>
      <artifactId>flink-sql-avro-confluent-registry</artifactId>
      <version>2.1.0</version>
      <exclusions>
        <exclusion>
          <groupId>*</groupId>
          <artifactId>*</artifactId>
        </exclusion>
      </exclusions>
    </dependency>
    <dependency>
      <groupId>org.slf4j</groupId>
      <artifactId>slf4j-simple</artifactId>
      <version>1.7.36</version>
    </dependency>
  </dependencies>

  <build>
    <plugins>
      <plugin>
        <groupId>org.apache.maven.plugins</groupId>
        <artifactId>maven-dependency-plugin</artifactId>
        <version>3.11.0</version>
      </plugin>
    </plugins>
  </build>
</project>
